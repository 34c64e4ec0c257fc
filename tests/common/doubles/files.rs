//! The files of a simulated disk. Power losses take, sector by sector, some of what was not synced; a sync that fails leaves
//! pages that are read back and are not on the disk.

use super::{DiskState, Fault, SeededRng, SimDisk};
use catstore::store::disk;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

const SECTOR: usize = 512;

/// All files of a disk.
#[derive(Default)]
pub(super) struct Files {
    files: BTreeMap<u64, File>,
    next: u64,
    names: BTreeMap<String, u64>,
    /// The names as they were after each change since the last sync of the folder, and at that sync.
    earlier: Vec<BTreeMap<String, u64>>,
    /// Plants a bug: syncs of files whose names end like this do nothing.
    pub(super) ignored_sync_suffix: Option<String>,
    /// Plants a bug: to write what is read there already does nothing.
    pub(super) ignore_identical_writes: bool,
}

#[derive(Default)]
struct File {
    /// What is read.
    cached: Vec<u8>,
    durable: Vec<u8>,
    /// Sectors that were written since the last sync.
    dirty: BTreeSet<usize>,
    /// Sectors that a sync has failed to write: nobody writes them again.
    lost: BTreeSet<usize>,
}

impl File {
    /// The disk gets a sector as it is read.
    fn persist(&mut self, sector: usize) {
        let end = ((sector + 1) * SECTOR).min(self.cached.len());
        self.durable.resize(self.durable.len().max(end), 0);
        self.durable[sector * SECTOR..end].copy_from_slice(&self.cached[sector * SECTOR..end]);
        self.lost.remove(&sector);
    }

    /// A sync; one that `fails` writes some sectors.
    fn sync(&mut self, fails: Option<&mut SeededRng>) {
        let dirty = std::mem::take(&mut self.dirty);
        match fails {
            None => dirty.into_iter().for_each(|sector| self.persist(sector)),
            Some(random) => {
                for sector in dirty {
                    match random.up_to(1) {
                        0 => self.persist(sector),
                        _ => drop(self.lost.insert(sector)),
                    }
                }
            }
        }
    }

    fn lose_power(&mut self, random: &mut SeededRng) {
        self.sync(Some(random));
        self.lost.clear();
        self.cached.clone_from(&self.durable);
    }
}

impl Files {
    pub(super) fn lose_power(&mut self, random: &mut SeededRng) {
        if !self.earlier.is_empty() {
            let kept = random.up_to(self.earlier.len());
            if kept < self.earlier.len() {
                self.names = self.earlier.swap_remove(kept);
            }
            self.earlier.clear();
        }
        self.files.values_mut().for_each(|file| file.lose_power(random));
    }

    /// Another process begins: what has no name is gone.
    pub(super) fn remove_unlinked(&mut self) {
        let Files { files, names, earlier, .. } = self;
        let named =
            |number: &u64| earlier.iter().chain([&*names]).any(|names| names.values().any(|it| it == number));
        files.retain(|number, _| named(number));
    }

    fn rename(&mut self, change: impl FnOnce(&mut BTreeMap<String, u64>) -> Option<u64>) {
        self.earlier.push(self.names.clone());
        change(&mut self.names);
    }
}

impl SimDisk {
    /// Flips a synced bit near the beginning of a sector, where frames begin, in the last file whose name ends like this.
    pub fn corrupt_newest_file(&self, end: &str, random: &mut SeededRng) {
        let Files { files, names, .. } = &mut self.lock().files;
        let (_, number) = names.iter().rfind(|(name, _)| name.ends_with(end)).expect("such a file");
        let file = files.get_mut(number).expect("its bytes");
        let at = random.up_to(file.durable.len() / SECTOR - 1) * SECTOR + random.up_to(63);
        file.durable[at] ^= 1 << random.up_to(7);
        file.cached[at] = file.durable[at];
    }
}

/// The files as a process sees them until the next crash.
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

/// Does a step: whether it happens where a fault hits it is up to chance.
fn step<T: Default>(
    disk: &SimDisk,
    epoch: u64,
    change: impl FnOnce(&mut DiskState, Option<Fault>) -> T,
) -> io::Result<T> {
    let mut disk = disk.lock();
    let step = disk.step(epoch).map_err(|error| io::Error::other(error.to_string()))?;
    let done = if step.happened { change(&mut disk, step.fault) } else { T::default() };
    disk.end(step).map_err(|error| io::Error::other(error.to_string()))?;
    Ok(done)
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
            files.rename(|names| names.insert(name.to_owned(), number));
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
            disk.files.rename(|names| {
                names.remove(from);
                names.insert(to.to_owned(), number)
            });
        })
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.number(name)?;
        step(&self.disk, self.epoch, |disk, _| disk.files.rename(|names| names.remove(name)))
    }

    fn sync(&self) -> io::Result<()> {
        step(&self.disk, self.epoch, |disk, _| {
            if disk.files.ignored_sync_suffix.as_deref() != Some("") {
                disk.files.earlier.clear();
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
            let DiskState { files, random, .. } = disk;
            let Some(file) = files.files.get_mut(&self.number) else { return };
            let same = file.cached.get(offset as usize..offset as usize + bytes.len()) == Some(bytes);
            if files.ignore_identical_writes && same {
                return;
            }
            // What a fault hits is written up to some place.
            let length = if fault.is_some() { random.up_to(bytes.len()) } else { bytes.len() };
            let (begin, end) = (offset as usize, offset as usize + length);
            file.cached.resize(file.cached.len().max(end), 0);
            file.cached[begin..end].copy_from_slice(&bytes[..length]);
            file.dirty.extend(begin / SECTOR..end.div_ceil(SECTOR));
        })
    }

    fn sync(&self) -> io::Result<()> {
        step(&self.disk, self.epoch, |disk, fault| {
            disk.syncs += 1;
            let DiskState { files, random, .. } = disk;
            let is_this = |(name, number): (&String, &u64)| {
                *number == self.number
                    && files.ignored_sync_suffix.as_ref().is_some_and(|end| name.ends_with(end))
            };
            let ignored = files.names.iter().any(is_this);
            if let Some(file) = files.files.get_mut(&self.number).filter(|_| !ignored) {
                file.sync(fault.map(|_| random));
            }
        })
    }
}
