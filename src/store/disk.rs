//! The files of a folder, as the log uses them: the file system in production, in the simulation a disk that loses, tears and
//! reorders what was not synced, and fails.

use super::fs_util;
use rustix::fs::{Advice, fadvise};
use std::fs::{self, OpenOptions};
use std::io;
use std::num::NonZeroU64;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A folder of files. Names are those of files right inside it.
pub trait Disk: Send + Sync {
    /// The names of all files.
    fn list(&self) -> io::Result<Vec<String>>;
    /// Makes an empty file, readable and writable. Errors if there is one with this name.
    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;
    /// Opens a file to read and write it.
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;
    /// Renames a file; one that has the new name is replaced.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Removes a file. A reader that has it open goes on reading it.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Returns once all names survive a power loss.
    fn sync(&self) -> io::Result<()>;
    /// Where the file is, for messages.
    fn path(&self, name: &str) -> PathBuf;
}

/// An open file.
pub trait DiskFile: Send + Sync {
    /// Its length in bytes.
    fn size(&self) -> io::Result<u64>;
    /// Reads up to `bytes.len()` bytes from `offset` on; fewer only at the end of the file.
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize>;
    /// Appends `length` bytes from `offset` on to `bytes`; fewer only at the end of the file.
    fn read_append_at(&self, bytes: &mut Vec<u8>, length: usize, offset: u64) -> io::Result<()> {
        let begin = bytes.len();
        bytes.resize(begin + length, 0);
        let read = self.read_at(&mut bytes[begin..], offset)?;
        bytes.truncate(begin + read);
        Ok(())
    }
    /// These bytes are read soon: the disk may begin, and do it for many at once.
    fn prefetch(&self, _offset: u64, _length: usize) {}
    /// Writes all bytes from `offset` on.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Returns once everything that was written survives a power loss. After an error nobody knows what does, and what is read
    /// may be what is not on the disk.
    fn sync(&self) -> io::Result<()>;
}

/// A folder of the file system.
pub struct SystemDisk(PathBuf);

impl SystemDisk {
    /// The folder `path`, which exists.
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
        fs::File::open(&self.0)?.sync_all()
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
                Ok(some) => read += some,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(read)
    }

    // To fill a large value with zeros first takes a third of the time of reading it.
    fn read_append_at(&self, bytes: &mut Vec<u8>, length: usize, offset: u64) -> io::Result<()> {
        let (begin, end) = (bytes.len(), bytes.len() + length);
        bytes.reserve_exact(length);
        while bytes.len() < end {
            let from = offset + (bytes.len() - begin) as u64;
            match rustix::io::pread(self, rustix::buffer::spare_capacity(bytes), from) {
                Ok(0) => break,
                Ok(_) | Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        // There may have been room for more.
        bytes.truncate(end);
        Ok(())
    }

    fn prefetch(&self, offset: u64, length: usize) {
        // Where the system does not listen, the reads take longer.
        let _ = fadvise(self, offset, NonZeroU64::new(length as u64), Advice::WillNeed);
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write_all_at(bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data()
    }
}

/// The error of a disk that could not `what` (a verb) this file.
pub(super) fn disk_error(disk: &dyn Disk, what: &str, name: &str, cause: io::Error) -> crate::error::Error {
    fs_util::io_error(what, &disk.path(name), cause)
}
