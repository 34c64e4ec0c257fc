//! The disk space that data needs, and the space that groups have for it.

use crate::api::{DatabaseReport, WorkerReport};
use std::collections::BTreeMap;

/// What a key takes on disk in addition to its logical size, in bytes.
const KEY_OVERHEAD: u64 = 64;
/// The bounds on the distance that a migration keeps from the reserve, in bytes.
const MARGIN_RANGE: (u64, u64) = (32 << 20, 256 << 20);
/// The size and the free space that are assumed for a disk that has not been measured, in bytes.
const UNKNOWN_BYTES: u64 = 1 << 40;

/// Returns the free space in bytes below which a worker with this `--reserve` stops an incoming migration.
pub fn migration_floor(reserve_bytes: u64) -> u64 {
    reserve_bytes.saturating_add((reserve_bytes / 2).clamp(MARGIN_RANGE.0, MARGIN_RANGE.1))
}

/// Returns `value * numerator / denominator`. A denominator of 0 counts as 1.
pub(super) fn scale(value: u64, numerator: u64, denominator: u64) -> u64 {
    let scaled = u128::from(value) * u128::from(numerator) / u128::from(denominator.max(1));
    u64::try_from(scaled).unwrap_or(u64::MAX)
}

/// An amount of data.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Size {
    /// Logical bytes.
    pub(super) bytes: u64,
    pub(super) keys: u64,
}

impl Size {
    pub(super) fn of(report: &DatabaseReport) -> Size {
        Size { bytes: report.bytes, keys: report.keys }
    }

    pub(super) fn plus(self, other: Size) -> Size {
        Size { bytes: self.bytes + other.bytes, keys: self.keys + other.keys }
    }

    /// Returns the size of `slots` slots, if this is the size of `of` slots.
    pub(super) fn share(self, slots: u16, of: impl Into<u64>) -> Size {
        let of = of.into();
        Size { bytes: scale(self.bytes, slots.into(), of), keys: scale(self.keys, slots.into(), of) }
    }

    /// Estimates the bytes that each replica needs. A quarter is added for the log and for compactions.
    pub(super) fn on_disk(self) -> u64 {
        self.bytes + self.bytes / 4 + self.keys * KEY_OVERHEAD
    }
}

/// What a worker has reported about its disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Disk {
    worker: u32,
    /// Equal for the workers that share a file system.
    volume: String,
    size: u64,
    free: u64,
    reserve: u64,
    /// See [`WorkerReport::refuses_migrations`].
    pub(super) refuses_migrations: bool,
}

impl Disk {
    pub(super) fn of(report: &WorkerReport) -> Disk {
        Disk {
            worker: report.index,
            volume: report.volume.clone().unwrap_or_else(|| report.index.to_string()),
            size: report.disk_bytes.unwrap_or(UNKNOWN_BYTES),
            // It may have run out of inodes.
            free: if report.disk_full { 0 } else { report.free_bytes.unwrap_or(UNKNOWN_BYTES) },
            reserve: report.reserve_bytes,
            refuses_migrations: report.refuses_migrations,
        }
    }

    /// Returns the free space that is left when the disk is 75% full.
    fn high_water(&self) -> u64 {
        self.size / 4
    }

    /// Returns whether the disk is more than 75% full, or near a reserve that is larger than the rest.
    pub(super) fn is_nearly_full(&self) -> bool {
        self.free < self.high_water().max(migration_floor(self.reserve))
    }
}

/// The disk space that a group has for more data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Room {
    /// The bytes for each replica.
    pub(super) bytes: u64,
    /// The member that has no more than that.
    pub(super) worker: u32,
}

impl Room {
    /// Without any room, not even empty slots fit, because the target would stop the migration.
    pub(super) fn fits(self, size: Size) -> bool {
        size.on_disk() < self.bytes
    }
}

/// The file systems of a cluster. Space that a source frees is never counted, because it is reclaimed only later.
#[derive(Debug, Clone, Default)]
pub(super) struct Volumes<'a> {
    /// The number of workers on each, without those of draining groups.
    workers: BTreeMap<&'a str, u64>,
    /// The bytes that running and planned migrations will write to each.
    promised: BTreeMap<&'a str, u64>,
}

impl<'a> Volumes<'a> {
    pub(super) fn new(disks: impl Iterator<Item = &'a Disk>) -> Volumes<'a> {
        let mut volumes = Volumes::default();
        for disk in disks {
            *volumes.workers.entry(&disk.volume).or_default() += 1;
        }
        volumes
    }

    /// Returns the bytes that a group could hold if its disks were empty. Workers on one volume get equal parts of it.
    pub(super) fn capacity(&self, group: &[Disk]) -> u64 {
        let part = |disk: &Disk| {
            disk.size.saturating_sub(disk.reserve) / self.workers.get(disk.volume.as_str()).unwrap_or(&1)
        };
        group.iter().map(part).min().unwrap_or(UNKNOWN_BYTES).max(1)
    }

    /// Returns the room for data that has to move.
    pub(super) fn room(&self, target: &[Disk]) -> Room {
        self.room_above(target, |_| 0)
    }

    /// Returns the room for data that only evens out the groups. It may not fill a disk beyond 75%, unless it is
    /// already on that disk.
    pub(super) fn spare_room(&self, source: &[Disk], target: &[Disk]) -> Room {
        self.room_above(target, |disk| {
            if source.iter().any(|other| other.volume == disk.volume) { 0 } else { disk.high_water() }
        })
    }

    fn room_above(&self, target: &[Disk], kept_free: impl Fn(&Disk) -> u64) -> Room {
        let room = |disk: &Disk| {
            let floor = migration_floor(disk.reserve).max(kept_free(disk));
            let promised = self.promised.get(disk.volume.as_str()).copied().unwrap_or_default();
            let copies = target.iter().filter(|other| other.volume == disk.volume).count() as u64;
            let free = if disk.refuses_migrations { 0 } else { disk.free };
            Room { bytes: free.saturating_sub(floor).saturating_sub(promised) / copies, worker: disk.worker }
        };
        target.iter().map(room).min().unwrap_or(Room { bytes: UNKNOWN_BYTES, worker: 0 })
    }

    /// Sets `bytes` aside on each member of a group.
    pub(super) fn promise(&mut self, target: &'a [Disk], bytes: u64) {
        for disk in target {
            *self.promised.entry(&disk.volume).or_default() += bytes;
        }
    }
}
