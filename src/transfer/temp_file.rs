//! Temporary files for data of unknown size, such as a pipe or what a Redis server sends.
//!
//! Together they take at most half of the free space in `$TMPDIR`, because a worker may keep its data on the same
//! volume. They have no names, so they disappear however the process ends.

use super::volume::free_bytes;
use crate::error::{Error, ErrorCode};
use std::fs::File;
use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

/// The length of all temporary files of this process.
static TOTAL_BYTES: AtomicU64 = AtomicU64::new(0);

/// A file that one thread appends to, while any may read what it has appended.
pub struct TempFile {
    file: File,
    length: AtomicU64,
}

impl TempFile {
    pub fn new() -> io::Result<TempFile> {
        Ok(TempFile { file: tempfile::tempfile()?, length: AtomicU64::new(0) })
    }

    /// Returns a file with the rest of `pipe`, positioned at its start.
    pub fn copy_of(mut pipe: impl Read) -> io::Result<File> {
        let mut copy = io::BufWriter::with_capacity(1 << 20, TempFile::new()?);
        io::copy(&mut pipe, &mut copy)?;
        copy.into_inner()?.into_file()
    }

    pub fn length(&self) -> u64 {
        self.length.load(SeqCst)
    }

    /// Appends all of `bytes`, or none of them.
    pub fn append(&self, bytes: &[u8]) -> io::Result<()> {
        let count = bytes.len() as u64;
        if TOTAL_BYTES.load(SeqCst) + 2 * count > free_bytes(&rustix::fs::fstatvfs(&self.file)?) {
            return Err(io::Error::other("it would take more than half of the free space"));
        }
        self.file.write_all_at(bytes, self.length())?;
        self.length.fetch_add(count, SeqCst);
        TOTAL_BYTES.fetch_add(count, SeqCst);
        Ok(())
    }

    /// Returns a reader of the bytes in `range`, which is independent of other readers.
    pub fn reader(&self, range: Range<u64>) -> impl Read {
        Reader { file: &self.file, offset: range.start }.take(range.end - range.start)
    }

    /// Returns the file, positioned at its start.
    pub fn into_file(self) -> io::Result<File> {
        self.file.try_clone()
    }
}

impl Write for TempFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.append(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl AsFd for TempFile {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        TOTAL_BYTES.fetch_sub(self.length(), SeqCst);
    }
}

struct Reader<'a> {
    file: &'a File,
    offset: u64,
}

impl Read for Reader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read_at(buffer, self.offset)?;
        self.offset += count as u64;
        Ok(count)
    }
}

/// Returns the error for a temporary file that was to hold `what`.
pub fn cannot_keep(what: &str, cause: io::Error) -> Error {
    Error::new(ErrorCode::Io, format!("cannot keep {what} in {}", std::env::temp_dir().display()))
        .cause(cause)
        .hint("set TMPDIR to a directory with more free space")
}
