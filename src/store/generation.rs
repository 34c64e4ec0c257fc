//! Generations of the state. Each is a LevelDB database in its own directory under `state/`, and the Raft log
//! records which one is live.
//!
//! To replace the whole state, a new generation is built next to the live one and made durable. A single log
//! frame then makes it live and, for a snapshot, also resets the log. A crash therefore leaves either the old
//! log and state or the new ones. Any other generation is incomplete or obsolete and is deleted.

use super::fs_util;
use super::leveldb::{LevelDbContext, LevelDbState};
use super::state::{GenerationBuilder, Generations, State, WriteBatch};
use super::value_log::ValueLogWriter;
use crate::backoff::Backoff;
use crate::error::{Error, ErrorCode, Result};
use crate::system::spawn;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// How often to check whether a generation still has readers.
const READER_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The LevelDB generations of one data directory.
pub struct LevelDbGenerations {
    dir: PathBuf,
    live: Arc<LevelDbState>,
    /// The number of the next generation.
    next: u32,
    context: LevelDbContext,
}

/// A LevelDB generation under construction.
pub struct LevelDbBuilder {
    state: Arc<LevelDbState>,
    number: u32,
    values: ValueLogWriter,
    persisted: bool,
}

impl GenerationBuilder for LevelDbBuilder {
    fn write(&mut self, batch: &WriteBatch) -> Result<()> {
        let mut separated = WriteBatch::default();
        for (row, value) in batch.changes.iter().filter_map(|(row, value)| Some((row, value.as_ref()?))) {
            separated.put(row.clone(), self.values.separate(row, value)?.into_owned());
        }
        self.state.write_uncached(&separated)
    }

    fn finish(&mut self) -> Result<()> {
        self.values.sync()?;
        make_durable(&self.state)
    }

    fn persist(&mut self) -> u32 {
        self.values.commit_for_install();
        self.persisted = true;
        self.number
    }
}

impl Drop for LevelDbBuilder {
    fn drop(&mut self) {
        if !self.persisted {
            retire(self.state.clone());
        }
    }
}

impl LevelDbGenerations {
    /// Creates `dir`, which must not exist, with generation 1 containing `rows`.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Io`] if the directory cannot be created, and the errors of [`State`].
    pub fn create(dir: &Path, rows: &WriteBatch, context: LevelDbContext) -> Result<LevelDbGenerations> {
        fs::create_dir(dir).map_err(|cause| fs_util::io_error("create", dir, cause))?;
        let live = LevelDbState::open(&generation_path(dir, 1), true, &context)?;
        live.write(rows)?;
        make_durable(&live)?;
        Ok(LevelDbGenerations { dir: dir.to_owned(), live, next: 2, context })
    }

    /// Opens generation `live` in `dir` and deletes all others.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Corrupt`] if the generation is corrupt, [`ErrorCode::Io`] if it cannot be accessed.
    pub fn open(dir: &Path, live: u32, context: LevelDbContext) -> Result<LevelDbGenerations> {
        let state = LevelDbState::open(&generation_path(dir, live), false, &context)?;
        let read_error = |cause| fs_util::io_error("read", dir, cause);
        let mut next = live + 1;
        for entry in fs::read_dir(dir).map_err(read_error)? {
            let entry = entry.map_err(read_error)?;
            let number = entry.file_name().to_str().and_then(|name| name.parse::<u32>().ok());
            if let Some(number) = number.filter(|number| *number != live) {
                next = next.max(number + 1);
                remove(&entry.path());
            }
        }
        Ok(LevelDbGenerations { dir: dir.to_owned(), live: state, next, context })
    }

    /// Closes all generations, waiting for readers, views and background deletions to finish.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::StorageFailure`] if a generation is still in use after `timeout`.
    pub fn close(self, timeout: Duration) -> Result<()> {
        let LevelDbGenerations { dir, live, context, .. } = self;
        drop(live);
        // Every open generation holds a reference to the directory lock.
        if !Backoff::up_to(READER_POLL_INTERVAL)
            .within(timeout)
            .wait_for(|| Arc::strong_count(&context.lock) == 1)
        {
            let detail = format!("{} still has readers after {timeout:?}", dir.display());
            return Err(Error::new(ErrorCode::StorageFailure, detail)
                .hint("stop this process before reusing the data directory"));
        }
        Ok(())
    }
}

impl Generations for LevelDbGenerations {
    type Builder = LevelDbBuilder;

    fn live(&self) -> Arc<dyn State> {
        self.live.clone()
    }

    fn begin(&mut self) -> Result<LevelDbBuilder> {
        let number = self.next;
        self.next += 1;
        let state = LevelDbState::open(&generation_path(&self.dir, number), true, &self.context)?;
        let values = self.context.value_log.writer();
        Ok(LevelDbBuilder { state, number, values, persisted: false })
    }

    fn activate(&mut self, built: LevelDbBuilder) -> Arc<dyn State> {
        retire(std::mem::replace(&mut self.live, built.state.clone()));
        self.live()
    }
}

/// Returns the directory of generation `number`.
pub(super) fn generation_path(dir: &Path, number: u32) -> PathBuf {
    dir.join(format!("{number:06}"))
}

/// Flushes all rows, then syncs the generation's directory and its parent.
fn make_durable(state: &LevelDbState) -> Result<()> {
    state.flush()?;
    fs_util::sync_dir(state.dir())?;
    state.dir().parent().map_or(Ok(()), fs_util::sync_dir)
}

/// Closes and deletes a generation once its last reader is gone.
///
/// The cache is cleared first, because an in-flight snapshot transfer may keep the generation open for a long
/// time. Closing waits for compaction and deleting is slow, so both run on a dedicated thread rather than on the
/// thread of the last reader.
fn retire(mut state: Arc<LevelDbState>) {
    spawn("remove-generation", move || {
        state.clear_cache();
        let dir = state.dir().to_owned();
        let _lock = state.dir_lock();
        while let Err(still_shared) = Arc::try_unwrap(state).map(drop) {
            state = still_shared;
            std::thread::sleep(READER_POLL_INTERVAL);
        }
        remove(&dir);
    });
}

/// Deletes the directory of an obsolete generation. After a failure, the next startup tries again.
fn remove(dir: &Path) {
    if let Err(error) = fs::remove_dir_all(dir) {
        log::warn!("cannot remove the old generation {}: {error}", dir.display());
    }
}
