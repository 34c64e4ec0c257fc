//! The file system of a simulated disk.
//!
//! A power loss discards a random subset of the unsynced sectors. As on Linux, a failed sync leaves pages
//! that can be read from the cache but never reach the disk.

use super::{DiskState, Fault, SeededRng, SimDisk};
use crate::store::disk;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

const SECTOR_SIZE: usize = 512;

/// The files of a disk, keyed by inode number, and the directory that maps names to inode numbers.
#[derive(Clone, Default)]
pub(super) struct Files {
    files: BTreeMap<u64, File>,
    next: u64,
    names: BTreeMap<String, u64>,
    /// The directory as it was before each change since its last sync. A power loss may revert to any of
    /// these.
    unsynced_names: Vec<BTreeMap<String, u64>>,
    /// Injected bug: syncs of files whose names have this suffix do nothing.
    pub(super) ignored_sync_suffix: Option<String>,
    /// Injected bug: a write is skipped if the page cache already contains the same bytes.
    pub(super) ignore_identical_writes: bool,
}

#[derive(Clone, Default)]
struct File {
    /// The content of the page cache, which is what reads return.
    cached: Vec<u8>,
    durable: Vec<u8>,
    /// Sectors written since the last sync.
    dirty: BTreeSet<usize>,
    /// Sectors that a failed sync did not write. They are no longer dirty, so later syncs skip them.
    lost: BTreeSet<usize>,
}

impl File {
    /// Copies a sector from the page cache to the disk.
    fn persist(&mut self, sector: usize) {
        let end = ((sector + 1) * SECTOR_SIZE).min(self.cached.len());
        self.durable.resize(self.durable.len().max(end), 0);
        self.durable[sector * SECTOR_SIZE..end].copy_from_slice(&self.cached[sector * SECTOR_SIZE..end]);
        self.lost.remove(&sector);
    }

    /// Writes the dirty sectors to the disk. If `failure_rng` is given, the sync fails and writes only a random
    /// subset.
    fn sync(&mut self, failure_rng: Option<&mut SeededRng>) {
        let dirty = std::mem::take(&mut self.dirty);
        match failure_rng {
            None => dirty.into_iter().for_each(|sector| self.persist(sector)),
            Some(rng) => {
                for sector in dirty {
                    match rng.up_to(1) {
                        0 => self.persist(sector),
                        _ => drop(self.lost.insert(sector)),
                    }
                }
            }
        }
    }

    fn lose_power(&mut self, rng: &mut SeededRng) {
        self.sync(Some(rng));
        self.lost.clear();
        self.cached.clone_from(&self.durable);
    }
}

impl Files {
    pub(super) fn lose_power(&mut self, rng: &mut SeededRng) {
        if !self.unsynced_names.is_empty() {
            let kept = rng.up_to(self.unsynced_names.len());
            if kept < self.unsynced_names.len() {
                self.names = self.unsynced_names.swap_remove(kept);
            }
            self.unsynced_names.clear();
        }
        self.files.values_mut().for_each(|file| file.lose_power(rng));
    }

    /// Frees the files that no directory entry refers to, as happens when the process that had them open
    /// exits.
    pub(super) fn remove_unlinked(&mut self) {
        let Files { files, names, unsynced_names, .. } = self;
        let is_linked = |number: &u64| {
            unsynced_names.iter().chain([&*names]).any(|names| names.values().any(|linked| linked == number))
        };
        files.retain(|number, _| is_linked(number));
    }

    fn update_names(&mut self, change: impl FnOnce(&mut BTreeMap<String, u64>) -> Option<u64>) {
        self.unsynced_names.push(self.names.clone());
        change(&mut self.names);
    }
}

impl SimDisk {
    /// Flips a bit on disk in the last file whose name ends with `suffix`. The bit is near the start of a
    /// sector, where frame headers are.
    pub fn corrupt_newest_file(&self, suffix: &str, rng: &mut SeededRng) {
        let Files { files, names, .. } = &mut self.lock().files;
        let (_, number) =
            names.iter().rfind(|(name, _)| name.ends_with(suffix)).expect("a file should match the suffix");
        let file = files.get_mut(number).expect("a linked file should exist");
        let offset = rng.up_to(file.durable.len() / SECTOR_SIZE - 1) * SECTOR_SIZE + rng.up_to(63);
        file.durable[offset] ^= 1 << rng.up_to(7);
        file.cached[offset] = file.durable[offset];
    }
}

/// A process's handle to the file system, valid until the disk crashes or is reopened.
pub(super) struct MemoryFiles {
    pub(super) disk: SimDisk,
    pub(super) epoch: u64,
}

struct MemoryFile {
    disk: SimDisk,
    epoch: u64,
    number: u64,
}

fn crashed() -> io::Error {
    io::Error::other("crashed")
}

/// Runs `change` as one step. If a fault hits the step, `change` may or may not run.
fn step<T: Default>(
    disk: &SimDisk,
    epoch: u64,
    change: impl FnOnce(&mut DiskState, Option<Fault>) -> T,
) -> io::Result<T> {
    let mut disk = disk.lock();
    let step = disk.step(epoch).map_err(|error| io::Error::other(error.to_string()))?;
    let result = if step.took_effect { change(&mut disk, step.fault) } else { T::default() };
    disk.end(step).map_err(|error| io::Error::other(error.to_string()))?;
    Ok(result)
}

impl MemoryFiles {
    fn number(&self, name: &str) -> io::Result<u64> {
        let disk = self.disk.lock();
        disk.check(self.epoch).map_err(|_| crashed())?;
        disk.files.names.get(name).copied().ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn file(&self, number: u64) -> Arc<dyn disk::DiskFile> {
        Arc::new(MemoryFile { disk: self.disk.clone(), epoch: self.epoch, number })
    }
}

impl disk::Disk for MemoryFiles {
    fn list(&self) -> io::Result<Vec<String>> {
        let disk = self.disk.lock();
        disk.check(self.epoch).map_err(|_| crashed())?;
        Ok(disk.files.names.keys().cloned().collect())
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn disk::DiskFile>> {
        let number = step(&self.disk, self.epoch, |disk, _| {
            let files = &mut disk.files;
            files.next += 1;
            files.files.insert(files.next, File::default());
            let number = files.next;
            files.update_names(|names| names.insert(name.to_owned(), number));
            number
        })?;
        Ok(self.file(number))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn disk::DiskFile>> {
        Ok(self.file(self.number(name)?))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let number = self.number(from)?;
        step(&self.disk, self.epoch, |disk, _| {
            disk.files.update_names(|names| {
                names.remove(from);
                names.insert(to.to_owned(), number)
            });
        })
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.number(name)?;
        step(&self.disk, self.epoch, |disk, _| disk.files.update_names(|names| names.remove(name)))
    }

    fn sync(&self) -> io::Result<()> {
        step(&self.disk, self.epoch, |disk, _| {
            if disk.files.ignored_sync_suffix.as_deref() != Some("") {
                disk.files.unsynced_names.clear();
            }
        })
    }

    fn path(&self, name: &str) -> PathBuf {
        PathBuf::from("disk").join(name)
    }
}

impl MemoryFile {
    fn with<T>(&self, read: impl FnOnce(&File) -> T) -> io::Result<T> {
        let disk = self.disk.lock();
        disk.check(self.epoch).map_err(|_| crashed())?;
        disk.files.files.get(&self.number).map(read).ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

impl disk::DiskFile for MemoryFile {
    fn size(&self) -> io::Result<u64> {
        self.with(|file| file.cached.len() as u64)
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        self.with(|file| {
            let rest = file.cached.get(offset as usize..).unwrap_or_default();
            let length = rest.len().min(bytes.len());
            bytes[..length].copy_from_slice(&rest[..length]);
            length
        })
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        step(&self.disk, self.epoch, |disk, fault| {
            let DiskState { files, rng, .. } = disk;
            let Some(file) = files.files.get_mut(&self.number) else { return };
            let unchanged = file.cached.get(offset as usize..offset as usize + bytes.len()) == Some(bytes);
            if files.ignore_identical_writes && unchanged {
                return;
            }
            // A write that is hit by a fault is torn at a random offset.
            let length = if fault.is_some() { rng.up_to(bytes.len()) } else { bytes.len() };
            let start = offset as usize;
            let end = offset as usize + length;
            file.cached.resize(file.cached.len().max(end), 0);
            file.cached[start..end].copy_from_slice(&bytes[..length]);
            file.dirty.extend(start / SECTOR_SIZE..end.div_ceil(SECTOR_SIZE));
        })
    }

    fn sync(&self) -> io::Result<()> {
        step(&self.disk, self.epoch, |disk, fault| {
            disk.sync_count += 1;
            let DiskState { files, rng, .. } = disk;
            let is_ignored = |(name, number): (&String, &u64)| {
                *number == self.number
                    && files.ignored_sync_suffix.as_ref().is_some_and(|suffix| name.ends_with(suffix))
            };
            let ignored = files.names.iter().any(is_ignored);
            if !ignored && let Some(file) = files.files.get_mut(&self.number) {
                file.sync(fault.map(|_| rng));
            }
        })
    }
}
