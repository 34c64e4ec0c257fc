//! Records outside of the segments where the log ends.
//!
//! Recovery discards an invalid last frame, because a crash may have torn it. A damaged block can look
//! exactly the same, and the frames in it were acknowledged. So the file `end` names the end of a frame that
//! was synced. A log that is shorter has been damaged.
//!
//! The file is overwritten in place and synced only when the log is closed. It may lag behind the log, but it
//! never leads. An old, invalid or missing file therefore only detects less, and no error in writing it
//! matters.
//!
//! Layout: the segment and the offset (u32, little-endian), and 8 bytes of the BLAKE3 hash of the log's
//! secret and those two.

use crate::store::disk::{Disk, DiskFile};
use std::io;
use std::sync::Arc;

const FILE_NAME: &str = "end";
const FILE_SIZE: usize = 16;

/// The place after a frame.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LogEnd {
    pub(super) segment: u32,
    pub(super) offset: u32,
}

impl LogEnd {
    fn encode(self, secret: u64) -> Vec<u8> {
        let mut bytes = [self.segment, self.offset].map(u32::to_le_bytes).concat();
        let hash = blake3::Hasher::new().update(&secret.to_le_bytes()).update(&bytes).finalize();
        bytes.extend_from_slice(hash.as_bytes());
        bytes.truncate(FILE_SIZE);
        bytes
    }

    /// Returns the end that is recorded on `disk`, if the file is valid.
    pub(super) fn read(disk: &dyn Disk, secret: u64) -> Option<LogEnd> {
        let mut bytes = [0; FILE_SIZE];
        disk.open(FILE_NAME).ok()?.read_at(&mut bytes, 0).ok()?;
        let [segment, offset] = bytes.as_chunks().0.first_chunk()?.map(u32::from_le_bytes);
        let end = LogEnd { segment, offset };
        (end.encode(secret) == bytes).then_some(end)
    }
}

/// Writes the file.
#[derive(Default)]
pub(super) struct EndWriter {
    file: Option<Arc<dyn DiskFile>>,
    written: LogEnd,
}

impl EndWriter {
    /// Records `end`, up to which the log must be synced.
    pub(super) fn record(&mut self, disk: &dyn Disk, secret: u64, end: LogEnd) {
        if end == self.written {
            return;
        }
        match self.write(disk, &end.encode(secret)) {
            Ok(()) => self.written = end,
            Err(error) => log::debug!("cannot write {}: {error}", disk.path(FILE_NAME).display()),
        }
    }

    /// Makes the record survive a power loss, if the disk allows.
    pub(super) fn sync(&self, disk: &dyn Disk) {
        if let Some(file) = &self.file
            && let Err(error) = file.sync().and_then(|()| disk.sync())
        {
            log::debug!("cannot sync {}: {error}", disk.path(FILE_NAME).display());
        }
    }

    fn write(&mut self, disk: &dyn Disk, bytes: &[u8]) -> io::Result<()> {
        let file = match self.file.take() {
            Some(file) => file,
            None => disk.open(FILE_NAME).or_else(|_| disk.create(FILE_NAME))?,
        };
        self.file.insert(file).write_at(bytes, 0)
    }
}
