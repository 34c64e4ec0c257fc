//! Keeps downloaded objects in a temporary file, for a command that reads them twice. A failure only costs a download.

use crate::transfer::volume::free_bytes;
use bytes::Bytes;
use std::collections::HashMap;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

/// The cache takes at most one in this many of the free bytes. The rest is for the replay.
const SPACE_DIVISOR: u64 = 4;
/// Keeps the index at about 40 MiB.
const MAX_OBJECTS: usize = 200_000;

pub(super) struct Cache {
    file: File,
    length: u64,
    capacity: u64,
    /// Where each object is in the file, by its path.
    index: HashMap<String, Range<u64>>,
}

impl Cache {
    pub fn create(directory: &Path) -> Option<Cache> {
        let capacity = free_bytes(&rustix::fs::statvfs(directory).ok()?) / SPACE_DIVISOR;
        let file = tempfile::tempfile_in(directory).ok()?;
        Some(Cache { file, length: 0, capacity, index: HashMap::new() })
    }

    pub fn get(&self, path: &str) -> Option<Bytes> {
        let extent = self.index.get(path)?;
        let mut object = vec![0_u8; (extent.end - extent.start) as usize];
        self.file.read_exact_at(&mut object, extent.start).ok()?;
        Some(Bytes::from(object))
    }

    pub fn insert(&mut self, path: &str, object: &[u8]) {
        let end = self.length + object.len() as u64;
        let fits = end <= self.capacity && self.index.len() < MAX_OBJECTS;
        if fits && self.file.write_all_at(object, self.length).is_ok() {
            self.index.insert(path.to_owned(), self.length..end);
            self.length = end;
        }
    }
}
