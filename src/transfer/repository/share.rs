//! Keeps a repository from filling a volume that it shares with a worker.
//!
//! What was written within `--keep` may take half of the space that the worker does not need yet. Beyond that the archiver
//! writes nothing, so the backup has a gap before the database rejects a write. Older objects do not count, because they
//! can expire only after a new base has been written.

use super::objects::Objects;
use crate::client::Client;
use crate::clock::wall_clock_ms;
use crate::encoding::text::format_bytes;
use crate::error::{Error, ErrorCode, Result};
use crate::transfer::volume::{free_bytes, reserve_of_workers};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The space that is left to a worker in addition to its reserve.
const FREE_MARGIN: u64 = 256 << 20;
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
    /// [`ErrorCode::DiskFull`] if a worker needs the space, and any error from listing the repository.
    pub(super) fn check_room(&self, objects: &Objects, keep: Duration, bytes: u64) -> Result<()> {
        let reserve = self.reserve.load(Ordering::Relaxed);
        if reserve == 0 {
            return Ok(());
        }
        let Some(Ok(volume)) = objects.directory().map(rustix::fs::statvfs) else { return Ok(()) };
        let free = free_bytes(&volume);
        let spare = free.saturating_sub(reserve).saturating_sub(FREE_MARGIN + bytes);

        let mut usage = self.usage.lock();
        let is_outdated = |at: Instant| at.elapsed() >= MAX_LISTING_INTERVAL.min(keep / 4);
        if usage.listed_at.is_none_or(|at| spare < usage.bytes + bytes && is_outdated(at)) {
            usage.bytes = objects.size_since(wall_clock_ms().saturating_sub(keep.as_millis() as u64))?;
            usage.listed_at = Some(Instant::now());
        }
        if spare >= usage.bytes + bytes {
            return Ok(());
        }
        let detail = format!(
            "{} shares its volume with a worker, and the remaining {} are left to the database",
            objects.name,
            format_bytes(free)
        );
        Err(Error::new(ErrorCode::DiskFull, detail)
            .hint("free some space, or move the repository to another volume or to S3"))
    }

    /// Counts an object of `bytes` that has been written.
    pub(super) fn add(&self, bytes: u64) {
        self.usage.lock().bytes += bytes;
    }
}
