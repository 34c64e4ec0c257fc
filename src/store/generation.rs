//! Generations of the state: each is a LevelDB in a folder of its own below `state/`, and the log says which one is live.
//!
//! To replace the state as a whole a new generation is filled beside the live one, and made durable. Then one frame of the log names
//! it, and for a snapshot resets the log to where it stands: a crash before that frame leaves the old log and the old state, one
//! behind it the new ones. Folders that the log does not name are half-made or given up, and go.

use super::fs_util;
use super::leveldb::{LevelDbContext, LevelDbState};
use super::state::{Batch, GenerationBuilder, Generations, State};
use super::value_log::ValueLogWriter;
use crate::error::{Error, ErrorCode, Result};
use crate::system::spawn;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often it is looked whether somebody still reads a generation.
const LOOK: Duration = Duration::from_millis(20);

/// The generations of one folder, on LevelDB.
pub struct LevelDbGenerations {
    folder: PathBuf,
    live: Arc<LevelDbState>,
    /// The number of the next one.
    next: u32,
    shared: LevelDbContext,
}

/// A generation that is being filled.
pub struct LevelDbBuilder {
    state: Arc<LevelDbState>,
    number: u32,
    values: ValueLogWriter,
    kept: bool,
}

impl GenerationBuilder for LevelDbBuilder {
    fn write(&mut self, batch: &Batch) -> Result<()> {
        let mut placed = Batch::default();
        for (row, value) in batch.changes.iter().filter_map(|(row, value)| Some((row, value.as_ref()?))) {
            placed.put(row.clone(), self.values.separate(row, value)?.into_owned());
        }
        self.state.write_uncached(&placed)
    }

    fn finish(&mut self) -> Result<()> {
        self.values.sync()?;
        make_durable(&self.state)
    }

    fn persist(&mut self) -> u32 {
        self.values.commit_for_install();
        self.kept = true;
        self.number
    }
}

impl Drop for LevelDbBuilder {
    fn drop(&mut self) {
        if !self.kept {
            give_up(self.state.clone());
        }
    }
}

impl LevelDbGenerations {
    /// Makes `folder` with a first generation, number 1, that holds `rows`. Nothing may be there yet.
    ///
    /// Errors: [`Kind::System`] and as for [`State`].
    pub fn create(folder: &Path, rows: &Batch, shared: LevelDbContext) -> Result<LevelDbGenerations> {
        fs::create_dir(folder).map_err(|cause| fs_util::io_error("create", folder, cause))?;
        let live = LevelDbState::open(&generation_path(folder, 1), true, &shared)?;
        live.write(rows)?;
        make_durable(&live)?;
        Ok(LevelDbGenerations { folder: folder.to_owned(), live, next: 2, shared })
    }

    /// Opens the generation `live` of `folder` and removes the others.
    ///
    /// Errors: [`Kind::Damaged`], [`Kind::System`].
    pub fn open(folder: &Path, live: u32, shared: LevelDbContext) -> Result<LevelDbGenerations> {
        let state = LevelDbState::open(&generation_path(folder, live), false, &shared)?;
        let unreadable = |cause| fs_util::io_error("read", folder, cause);
        let mut next = live + 1;
        for entry in fs::read_dir(folder).map_err(unreadable)? {
            let entry = entry.map_err(unreadable)?;
            let number = entry.file_name().to_str().and_then(|name| name.parse::<u32>().ok());
            if let Some(number) = number.filter(|number| *number != live) {
                next = next.max(number + 1);
                remove(&entry.path());
            }
        }
        Ok(LevelDbGenerations { folder: folder.to_owned(), live: state, next, shared })
    }

    /// Closes LevelDB: returns once no reader or view holds a generation any more and removals are done.
    ///
    /// Errors: [`Kind::Failed`] if a reader does not let go within `patience`.
    pub fn close(self, patience: Duration) -> Result<()> {
        let LevelDbGenerations { folder, live, shared, .. } = self;
        drop(live);
        let began = Instant::now();
        // Each generation that is open has a share of the lock.
        while Arc::strong_count(&shared.lock) > 1 {
            if began.elapsed() > patience {
                let detail = format!("{} is still being read after {patience:?}", folder.display());
                return Err(Error::new(ErrorCode::StorageFailure, detail)
                    .hint("stop this process before the folder is used elsewhere"));
            }
            std::thread::sleep(LOOK.min(patience));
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
        let state = LevelDbState::open(&generation_path(&self.folder, number), true, &self.shared)?;
        let values = self.shared.value_log.writer();
        Ok(LevelDbBuilder { state, number, values, kept: false })
    }

    fn activate(&mut self, built: LevelDbBuilder) -> Arc<dyn State> {
        give_up(std::mem::replace(&mut self.live, built.state.clone()));
        self.live()
    }
}

/// Where the generation with this number is.
pub(super) fn generation_path(folder: &Path, number: u32) -> PathBuf {
    folder.join(format!("{number:06}"))
}

/// Returns once all rows, and the name of the folder, survive a power loss.
fn make_durable(state: &LevelDbState) -> Result<()> {
    state.flush()?;
    fs_util::sync_dir(state.dir())?;
    state.dir().parent().map_or(Ok(()), fs_util::sync_dir)
}

/// Closes a generation once nobody reads it any more, and removes it. What it has in memory goes now: a copy of it that is on its way
/// may hold it for long. Closing waits for a compaction and removing takes time: neither belongs on a reader's thread.
fn give_up(mut state: Arc<LevelDbState>) {
    spawn("remove-generation", move || {
        state.clear_cache();
        let (folder, _lock) = (state.dir().to_owned(), state.dir_lock());
        while let Err(held) = Arc::try_unwrap(state).map(drop) {
            state = held;
            std::thread::sleep(LOOK);
        }
        remove(&folder);
    });
}

/// Removes the folder of a generation that is not live; what is left is removed at the next start.
fn remove(folder: &Path) {
    if let Err(error) = fs::remove_dir_all(folder) {
        log::warn!("cannot remove the old generation {}: {error}", folder.display());
    }
}
