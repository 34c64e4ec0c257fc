//! Writes a file without stalling, or filling the disk of, a worker on the same machine.

use crate::encoding::text;
use crate::transfer::volume::{FREE_MARGIN, free_bytes};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

/// A file writer that limits its impact on a cluster running on the same machine.
///
/// Every write is synced immediately, because one fsync of several gigabytes at the end would stall the Raft log of
/// a worker on the same disk for seconds. After each write, the disk is left to others for as long as that write took,
/// up to 50 ms.
pub(super) struct ThrottledFile<F> {
    pub file: F,
    next_write: Instant,
    /// See [`reserve_of_workers`](crate::transfer::volume::reserve_of_workers).
    pub reserve: u64,
}

impl<F: AsFd> ThrottledFile<F> {
    pub(super) fn new(file: F) -> ThrottledFile<F> {
        ThrottledFile { file, next_write: Instant::now(), reserve: 0 }
    }

    /// Fails if writing `bytes` would take space that a worker needs.
    fn check_room(&self, bytes: u64) -> io::Result<()> {
        if self.reserve == 0 {
            return Ok(());
        }
        let free = free_bytes(&rustix::fs::fstatvfs(&self.file)?);
        if free >= self.reserve.saturating_add(FREE_MARGIN + bytes) {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "it shares its volume with a worker, and the remaining {} are left to the database; write it to \
             another volume",
            text::format_bytes(free)
        )))
    }
}

impl<F: AsFd + Write> Write for ThrottledFile<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.check_room(bytes.len() as u64)?;
        std::thread::sleep(self.next_write.saturating_duration_since(Instant::now()));
        let started = Instant::now();
        self.file.write_all(bytes)?;
        match rustix::fs::fdatasync(&self.file) {
            // Pipes do not support fsync.
            Err(rustix::io::Errno::INVAL) => {}
            synced => synced?,
        }
        self.next_write = Instant::now() + started.elapsed().min(Duration::from_millis(50));
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
