//! Keeps a repository in a directory from filling its volume.
//!
//! What was written within `--keep` may take three quarters of the space. If a worker has its data on the
//! same volume, it may take half of what the worker does not need yet. Beyond that the archiver writes
//! nothing, so the backup has a gap before the database rejects a write.
//!
//! Older objects do not count, because they can expire only after a new base has been written. A shorter
//! `--keep` is therefore a way out: it makes the remaining space available for that base.

use super::objects::{MAX_OBJECT_BYTES, Objects};
use crate::client::Client;
use crate::clock::wall_clock_ms;
use crate::encoding::text::format_bytes;
use crate::error::{Error, ErrorCode, Result};
use crate::transfer::volume::{free_bytes, reserve_of_workers};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The space that is left to a worker in addition to its reserve.
const FREE_MARGIN: u64 = 256 << 20;
/// The space that is left on any other volume, so that an archiver can still record its start.
const START_MARGIN: u64 = 1 << 20;
/// How often the masters are asked where the workers keep their data.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// How often a repository that has no room is measured again, at the least.
const MAX_LISTING_INTERVAL: Duration = Duration::from_secs(60);

/// The share of a repository in its volume.
#[derive(Default)]
pub(super) struct Share {
    /// See [`reserve_of_workers`].
    reserve: AtomicU64,
    refreshed_at: Mutex<Option<Instant>>,
    usage: Mutex<Usage>,
    /// Whether the last check has found no room.
    is_exhausted: AtomicBool,
}

#[derive(Default)]
struct Usage {
    /// The size of the objects that were recent at the last listing, and of those that were written since.
    bytes: u64,
    listed_at: Option<Instant>,
}

impl Share {
    /// Asks the masters, if that is due. Without an answer, the last one stays valid.
    pub(super) fn refresh(&self, objects: &Objects, client: &Client) {
        let Some(Ok(directory)) = objects.directory().map(std::fs::metadata) else { return };
        let mut refreshed_at = self.refreshed_at.lock();
        if refreshed_at.is_none_or(|at| at.elapsed() >= REFRESH_INTERVAL)
            && let Some(reserve) = reserve_of_workers(client, &directory)
        {
            self.reserve.store(reserve, Ordering::Relaxed);
            *refreshed_at = Some(Instant::now());
        }
    }

    /// Checks that the repository may grow by `bytes`.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::DiskFull`] if it has used up its share, and any error from listing the repository.
    pub(super) fn check_room(&self, objects: &Objects, keep: Duration, bytes: u64) -> Result<()> {
        let Some(Ok(volume)) = objects.directory().map(rustix::fs::statvfs) else { return Ok(()) };
        // Some network file systems report no size.
        if volume.f_blocks == 0 {
            return Ok(());
        }
        let reserve = self.reserve.load(Ordering::Relaxed);
        let is_shared = reserve > 0;
        let margin = if is_shared { reserve.saturating_add(FREE_MARGIN) } else { START_MARGIN };
        let free = free_bytes(&volume);
        let spare = free.saturating_sub(margin).saturating_sub(bytes);
        let max_recent_bytes = if is_shared { spare } else { spare.saturating_mul(3) };

        let mut usage = self.usage.lock();
        let is_outdated = |at: Instant| at.elapsed() >= MAX_LISTING_INTERVAL.min(keep / 4);
        if usage.listed_at.is_none_or(|at| usage.bytes + bytes > max_recent_bytes && is_outdated(at)) {
            usage.bytes = objects.size_since(wall_clock_ms().saturating_sub(keep.as_millis() as u64))?;
            usage.listed_at = Some(Instant::now());
        }
        let fits = usage.bytes + bytes <= max_recent_bytes;
        self.is_exhausted.store(!fits, Ordering::Relaxed);
        if fits {
            return Ok(());
        }
        let name = &objects.name;
        let free = format_bytes(free);
        let detail = if is_shared {
            format!(
                "{name} shares its volume with a worker, and the remaining {free} are left to the database"
            )
        } else {
            format!("the volume of {name} is nearly full, and the remaining {free} are kept for a new base")
        };
        Err(Error::new(ErrorCode::DiskFull, detail)
            .hint("enlarge the volume or, if the data is well below that, restart the archiver with a shorter --keep"))
    }

    /// Returns whether the last check has found no room.
    pub(super) fn is_exhausted(&self) -> bool {
        self.is_exhausted.load(Ordering::Relaxed)
    }

    /// Returns whether the repository, with its older objects, may lack room for the next segment, although a
    /// shorter retention would let it take a new base.
    pub(super) fn has_room_only_for_base(objects: &Objects, client: &Client) -> bool {
        let has_room = |keep, bytes| {
            let share = Share::default();
            share.refresh(objects, client);
            share.check_room(objects, keep, bytes).is_ok()
        };
        let Ok(databases) = client.databases() else { return false };
        let base_bytes = databases.iter().filter_map(|database| database.bytes).sum();
        !has_room(Duration::from_millis(u64::MAX), MAX_OBJECT_BYTES) && has_room(Duration::ZERO, base_bytes)
    }

    /// Counts an object of `bytes` that has been written.
    pub(super) fn add(&self, bytes: u64) {
        self.usage.lock().bytes += bytes;
    }
}
