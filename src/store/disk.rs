//! The file system interface used by the Raft log and the value log.
//!
//! Production uses [`SystemDisk`]. The simulator substitutes a disk that injects I/O errors and loses, tears
//! and reorders unsynced writes.

use super::{fs_util, page_cache};
use crate::clock::RateLimit;
use crate::telemetry::latency::{Latencies, micros};
use parking_lot::Mutex;
use std::cell::Cell;
use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

/// An fsync that takes this long is logged. It is half of the shortest election timeout.
const SLOW_SYNC: Duration = Duration::from_millis(500);

static SYNC_LATENCIES: LazyLock<Mutex<Latencies>> = LazyLock::new(Mutex::default);

thread_local! {
    static THREAD_SYNC_US: Cell<u64> = const { Cell::new(0) };
}

/// Returns the durations of all fsyncs of a [`SystemDisk`] in this process.
pub fn sync_latencies() -> Latencies {
    SYNC_LATENCIES.lock().clone()
}

/// Returns the microseconds that the calling thread has spent in such fsyncs.
pub fn thread_sync_us() -> u64 {
    THREAD_SYNC_US.get()
}

/// A flat directory of files.
pub trait Disk: Send + Sync {
    /// Lists the names of all files.
    fn list(&self) -> io::Result<Vec<String>>;
    /// Creates an empty file for reading and writing. Fails if the file exists.
    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;
    /// Opens an existing file for reading and writing.
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;
    /// Renames a file, replacing `to` if it exists.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Removes a file. Open handles remain readable.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Syncs the directory, which makes earlier creations, renames and removals durable.
    fn sync(&self) -> io::Result<()>;
    /// Returns the full path of a file, for error messages.
    fn path(&self, name: &str) -> PathBuf;
}

/// An open file.
pub trait DiskFile: Send + Sync {
    /// Returns the file size in bytes.
    fn size(&self) -> io::Result<u64>;
    /// Fills `bytes` from `offset` and returns the number of bytes read, which is short only at end of file.
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize>;
    /// Reads `length` bytes at `offset` and appends them to `bytes`. The read is short only at end of file.
    fn read_append_at(&self, bytes: &mut Vec<u8>, length: usize, offset: u64) -> io::Result<()> {
        let start = bytes.len();
        bytes.resize(start + length, 0);
        let read = self.read_at(&mut bytes[start..], offset)?;
        bytes.truncate(start + read);
        Ok(())
    }
    /// Hints that a range will be read soon, so that the disk can serve several reads concurrently.
    fn prefetch(&self, _offset: u64, _length: usize) {}
    /// Returns the usual unit in which the file is cached, in bytes.
    fn page_size(&self) -> u32 {
        1
    }
    /// Writes all of `bytes` at `offset`.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Makes all earlier writes durable. After an error their durability is unknown, and reads may return
    /// data that is not on disk.
    fn sync(&self) -> io::Result<()>;
}

/// A directory in the real file system.
pub struct SystemDisk(PathBuf);

impl SystemDisk {
    /// Wraps the existing directory `path`.
    pub fn new(path: &Path) -> SystemDisk {
        SystemDisk(path.to_owned())
    }
}

impl Disk for SystemDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        fs::read_dir(&self.0)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let mut options = OpenOptions::new();
        let file = options.read(true).write(true).create_new(true).mode(0o600).open(self.0.join(name))?;
        Ok(Arc::new(file))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(OpenOptions::new().read(true).write(true).open(self.0.join(name))?))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.0.join(from), self.0.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.0.join(name))
    }

    fn sync(&self) -> io::Result<()> {
        timed(|| fs::File::open(&self.0)?.sync_all())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }
}

impl DiskFile for fs::File {
    fn size(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut read = 0;
        while read < bytes.len() {
            match FileExt::read_at(self, &mut bytes[read..], offset + read as u64) {
                Ok(0) => break,
                Ok(count) => read += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(read)
    }

    // Reads into spare capacity: zeroing the buffer first would add about a third to the cost of a large
    // read.
    fn read_append_at(&self, bytes: &mut Vec<u8>, length: usize, offset: u64) -> io::Result<()> {
        let start = bytes.len();
        let end = bytes.len() + length;
        bytes.reserve_exact(length);
        if page_cache::is_probing() {
            bytes.resize(end, 0);
            return Ok(page_cache::read_cached(self, &mut bytes[start..], offset)?);
        }
        while bytes.len() < end {
            let from = offset + (bytes.len() - start) as u64;
            match rustix::io::pread(self, rustix::buffer::spare_capacity(bytes), from) {
                Ok(0) => break,
                Ok(_) | Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        // The spare capacity may have been larger than `length`.
        bytes.truncate(end);
        Ok(())
    }

    fn prefetch(&self, offset: u64, length: usize) {
        crate::system::prefetch(self, offset, length as u64);
    }

    fn page_size(&self) -> u32 {
        4096
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write_all_at(bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        timed(|| self.sync_data())
    }
}

/// Runs `sync`, records its duration, and logs a warning if it takes longer than [`SLOW_SYNC`].
fn timed(sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let started = Instant::now();
    let result = sync();
    let elapsed = started.elapsed();
    SYNC_LATENCIES.lock().record(micros(elapsed), 1);
    THREAD_SYNC_US.set(THREAD_SYNC_US.get() + micros(elapsed));
    static WARNINGS: RateLimit = RateLimit::new(Duration::from_secs(30));
    if elapsed > SLOW_SYNC && WARNINGS.allows() {
        log::warn!(
            "slow fsync: {} ms; this delays writes and can cause an election, so check the load on the disk",
            elapsed.as_millis()
        );
    }
    result
}

/// Builds the error "cannot `action` PATH" for the file `name`, or for the directory if `name` is empty.
pub(super) fn disk_error(disk: &dyn Disk, action: &str, name: &str, cause: io::Error) -> crate::error::Error {
    fs_util::io_error(action, &disk.path(name), cause)
}
