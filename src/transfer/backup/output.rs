//! Lets a backup take back what it has written of a group, if it loses the group's snapshot.

use super::throttled::ThrottledFile;
use crate::transfer::gzip;
use crate::transfer::temp_file::TempFile;
use std::fs::File;
use std::io::{self, BufReader, Seek as _, SeekFrom, Write};

/// The destination of an archive, from which the group that is being written can be removed again.
///
/// A file is truncated. A stream cannot be, so the group is held back in a temporary file, the *spool*, for as long
/// as it fits.
pub(super) struct Output {
    pub target: ThrottledFile<File>,
    can_truncate: bool,
    /// Whether each write becomes a gzip member. A group starts with a new write, so it can still be removed.
    compresses: bool,
    /// The offset of the group in a file.
    group_start: u64,
    spool: Option<ThrottledFile<TempFile>>,
}

impl Output {
    pub(super) fn new(target: ThrottledFile<File>, can_truncate: bool, compresses: bool) -> Output {
        Output { target, can_truncate, compresses, group_start: 0, spool: None }
    }

    pub(super) fn begin_group(&mut self) -> io::Result<()> {
        if self.can_truncate {
            self.group_start = self.target.file.stream_position()?;
            return Ok(());
        }
        self.spool = TempFile::new().ok().map(ThrottledFile::new);
        Ok(())
    }

    /// Removes the group. Returns `false` if part of it may already have been passed on.
    pub(super) fn discard_group(&mut self) -> io::Result<bool> {
        if self.can_truncate {
            self.target.file.seek(SeekFrom::Start(self.group_start))?;
            self.target.file.set_len(self.group_start)?;
        }
        Ok(self.can_truncate || self.spool.take().is_some())
    }

    pub(super) fn drain_spool(&mut self) -> io::Result<()> {
        let Some(ThrottledFile { file, .. }) = self.spool.take() else { return Ok(()) };
        io::copy(&mut BufReader::with_capacity(1 << 20, file.reader(0..file.length())), &mut self.target)
            .map(drop)
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        if let Some(spool) = &mut self.spool {
            let length = spool.file.length();
            match spool.write_all(bytes) {
                // The spool is full.
                Err(_) if spool.file.length() == length => {}
                written => return written,
            }
        }
        self.drain_spool()?;
        self.target.write_all(bytes)
    }
}

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.compresses {
            self.append(&gzip::member(bytes)?)?;
        } else {
            self.append(bytes)?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
