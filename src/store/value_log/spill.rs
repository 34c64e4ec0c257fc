//! Spills large computed values (the results of `APPEND` and `SETRANGE`) to the value log. Unlike other
//! values, they do not appear in any Raft log entry.
//!
//! Storing them inline would cause LevelDB write stalls, which block the Raft thread, and would slow down
//! lookups of neighboring keys.
//!
//! A batch's values are synced before its rows are written. If a crash loses the rows, replaying the log
//! writes the values to a new file, and GC removes the old copies. The open file is hidden from GC until it
//! is sealed, after which it is immutable.

use super::{VALUE_FILE_SIZE, ValueLog, ValuePointer, file_name};
use crate::error::Result;
use crate::store::disk::{DiskFile, disk_error};
use crate::store::record;
use crate::store::state::Batch;
use std::io;
use std::sync::Arc;

/// A file that has not been written for this long is sealed, so that its garbage can be collected.
const IDLE_TIMEOUT_MS: u64 = 3000;
/// A smaller file stays open when idle. Otherwise occasional writes would each leave a tiny file.
const MIN_IDLE_FILE_SIZE: u32 = 1 << 20;

/// Appends the large values of successive batches to a value file.
#[derive(Default)]
pub struct SpillWriter {
    open: Option<OpenFile>,
    last_write_ms: u64,
    sealed_files: u64,
}

struct OpenFile {
    values: Arc<ValueLog>,
    file: Arc<dyn DiskFile>,
    /// Where the next value goes.
    end: ValuePointer,
}

impl SpillWriter {
    /// Replaces the large inline values in `batch` with pointers to synced copies. Returns the number of
    /// bytes written.
    ///
    /// The caller must write `batch` to the state before it seals this writer: GC removes a sealed file that
    /// no row points to.
    ///
    /// # Errors
    ///
    /// Any disk error. Neither `batch` nor this writer may be used afterwards.
    pub fn spill(&mut self, now_ms: u64, values: &Arc<ValueLog>, batch: &mut Batch) -> Result<u64> {
        self.try_spill(now_ms, values, batch).map_err(|cause| disk_error(&*values.disk, "write", "", cause))
    }

    fn try_spill(&mut self, now_ms: u64, values: &Arc<ValueLog>, batch: &mut Batch) -> io::Result<u64> {
        // Rotate only between batches, when every row that points to the file has been written to the state.
        if self.file_size() >= VALUE_FILE_SIZE {
            self.seal();
        }
        let mut written = 0;
        for (row, value) in &mut batch.changes {
            let inline = value.as_ref().and_then(|value| record::split_row(row, value));
            let Some((head, body)) = inline.filter(|(_, body)| values.should_separate(body.len())) else {
                continue;
            };
            let open = match &mut self.open {
                Some(open) => open,
                none => none.insert(OpenFile::create(values)?),
            };
            let pointer = open.end;
            open.file.write_at(body, pointer.offset.into())?;
            open.end.offset += body.len() as u32;
            written += body.len() as u64;
            *value = Some(record::encode_indirect(head, pointer, body.len()));
        }
        if let Some(open) = self.open.as_ref().filter(|_| written > 0) {
            open.file.sync()?;
            self.last_write_ms = now_ms;
        }
        Ok(written)
    }

    /// Seals the open file if it is no longer being written and is large enough to be worth collecting.
    pub fn seal_if_idle(&mut self, now_ms: u64) {
        if self.file_size() >= MIN_IDLE_FILE_SIZE && now_ms >= self.last_write_ms + IDLE_TIMEOUT_MS {
            self.seal();
        }
    }

    /// Closes the open file, if any, and makes it visible to GC. Dropping the writer does the same.
    pub fn seal(&mut self) {
        self.sealed_files += u64::from(self.open.take().is_some());
    }

    /// The number of files sealed so far.
    pub fn sealed_files(&self) -> u64 {
        self.sealed_files
    }

    fn file_size(&self) -> u32 {
        self.open.as_ref().map_or(0, |open| open.end.offset)
    }
}

impl OpenFile {
    fn create(values: &Arc<ValueLog>) -> io::Result<OpenFile> {
        let number = values.reserve_file();
        let file = values.disk.create(&file_name(number))?;
        values.disk.sync()?;
        Ok(OpenFile { values: values.clone(), file, end: ValuePointer { file: number, offset: 0 } })
    }
}

impl Drop for OpenFile {
    fn drop(&mut self) {
        self.values.files.lock().uncommitted.remove(&self.end.file);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::doubles::SimDisk;
    use crate::store::gc::{GcOptions, collect};
    use crate::store::keys;
    use crate::store::record::{Meta, checksum};
    use crate::store::state::{Generations as _, State};
    use raft::eraftpb::ConfState;

    fn collect_garbage(state: &dyn State) -> bool {
        let options = GcOptions {
            first_segment: 0,
            install_count: 0,
            garbage_allowance: 1 << 30,
            force_scan: true,
            low_disk_space: false,
            copy_budget: 0,
        };
        collect(state, options, &mut |_| Ok(()), &|| false).unwrap()
    }

    #[test]
    fn spilled_values_survive_gc_and_power_loss() {
        for seed in 0..20 {
            let disk = SimDisk::new(seed, ConfState::default(), &Batch::default());
            let (state, value) = (disk.open().1.live(), [7; 3000]);
            let mut writer = SpillWriter::default();
            for key in [b"a", b"b"] {
                let meta = Meta { checksum: checksum(&value), ..Meta::default() };
                let mut batch = Batch::default();
                batch.put(keys::record(key), record::encode(&meta, &value));
                assert_eq!(writer.spill(0, state.value_log(), &mut batch).unwrap(), 3000);
                assert!(!collect_garbage(&*state), "the open file is hidden from GC");
                state.write(&batch).unwrap();
            }
            writer.seal();
            assert_eq!(writer.sealed_files(), 1);
            state.flush().unwrap();
            disk.crash(seed);
            let state = disk.open().1.live();
            for key in [b"a", b"b"] {
                assert_eq!(state.record(key).unwrap().unwrap().value(), value);
            }
        }
    }
}
